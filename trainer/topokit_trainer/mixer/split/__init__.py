"""One batch, split among unequal machines by their speed, for fixed ranks and for elastic sites alike."""
