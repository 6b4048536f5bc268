"""Text corpora: conversion of files and tables to text, tokenizers, token folders and token streams."""
