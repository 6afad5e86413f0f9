"""A released package, of which only these modules were documented."""
