"""Recipes, their sections, and the rules for combining settings."""
