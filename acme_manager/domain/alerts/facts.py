"""The base class of the evidence that a rule attaches to a problem."""


class ProblemFacts:
    """An immutable record from which an alert's text and a problem's cause are derived.

    Each feature declares its own subclass, so that `Problem` depends on no feature. The class alone says what the facts
    mean, whatever the problem's code is.
    """

    __slots__ = ()
