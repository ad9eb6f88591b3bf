"""The transforms that learn from a round, by which an exchange knows them without importing them."""

from abc import ABC, abstractmethod


class CountingTransform(ABC):
    """A transform that counts something in the updates of each round."""

    @abstractmethod
    def discard(self) -> None:
        """Forget the counts of a round whose updates were refused."""


class AdaptiveTransform(CountingTransform):
    """A transform whose setting follows its counts."""

    @abstractmethod
    def adapt(self) -> None:
        """Update the setting from the round's counts. Every rank must call this."""
