"""The version of topokit."""

__version__ = "0.15.0"
