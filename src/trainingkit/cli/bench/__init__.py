"""The `bench` subcommands, with one file per benchmark."""
