"""A site's share of the batches."""
