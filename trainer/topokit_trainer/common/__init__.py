"""What the mixers and the experiment runner share: outer steps, averaging, compression and communication."""
