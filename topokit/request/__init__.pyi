from .model import Request as Request
from .recommender import Answer as Answer
from .recommender import answer as answer
