"""Workers for the callbacks of transformers and Lightning."""
