"""The version of topokit."""

__version__ = "0.18.0"
