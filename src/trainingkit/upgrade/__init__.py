"""Convert what earlier releases stored to today's formats, so that all other code knows only one format.

Each module converts one kind of stored work. Its functions take and return plain data, such as the tables of a TOML or
JSON file. They return data of today's format unchanged, and only `data_position` writes a file. The reader of a format
calls them once, directly after parsing.
"""
