"""How fast the nodes agree: exact averaging and its proofs, rounds until consensus, and the figures of papers.

==================  ==================================================================================================
`averaging`         exact averaging: proved, verified numerically, or refuted
`proofs`            the arithmetic of these proofs; other starts, push-pull pairs
`consensus`         rounds that shrink errors, in the worst case and from a random start
`expectation`       what rounds drawn at random do to the squared consensus distance
`transient`         effective mixing time and transient iterations
`neighbours`        the effective number of neighbours
`acid`              the constants of A²CiD², effective resistances
`perron`            the weights that push-sum divides by
==================  ==================================================================================================
"""
