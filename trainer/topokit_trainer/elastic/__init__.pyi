from .mixer import ElasticMixer as ElasticMixer
