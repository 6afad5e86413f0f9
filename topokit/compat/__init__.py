"""Convert what earlier versions have stored into today's form."""

from topokit.compat.pickles import load_pickle

__all__ = ["load_pickle"]
