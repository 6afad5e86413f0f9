"""Tensors between sites: their encoding, a site's offers, and their download."""
