"""Problems whose gradients come from a formula. They replace the model and the data of a run."""
