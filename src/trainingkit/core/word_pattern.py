"""How a trained tokenizer splits text into words. Tokenizer training and the GGUF export must agree on it."""

WORD_PATTERN = (
    r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}"
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
"""Qwen3.5's split pattern, which llama.cpp implements. Unlike GPT-2's, it keeps combining marks with their letters."""
