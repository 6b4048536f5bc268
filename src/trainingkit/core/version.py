"""The package version. Internal modules import it from here, because the root package depends on all of them."""

__version__ = "0.9.0"
