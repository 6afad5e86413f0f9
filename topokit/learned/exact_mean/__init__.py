"""Short sequences of rounds on given links whose product is the mean, and lower bounds on their length."""
