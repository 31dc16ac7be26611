"""The answers of the detectors that examine a script, and the one place that decides what an unknown answer means."""

from __future__ import annotations

from enum import Enum, auto
from typing import NoReturn


class Answer(Enum):
    """What a detector has found out. Only `decide` turns it into a truth value."""

    YES = auto()
    NO = auto()
    UNKNOWN = auto()

    @classmethod
    def of(cls, is_true: object) -> Answer:
        return cls.YES if is_true else cls.NO

    def __bool__(self) -> NoReturn:
        raise TypeError("an answer may be unknown, so pass it to `decide`")


class Question(Enum):
    """What a detector is asked. Each has its safe answer, and what that costs if it is wrong."""

    STEPS_AGAIN = True, "the run ends later, and the files that were saved meanwhile get the final model then"
    IS_LAST_ITERATION = False, "the ranks end the run only when the script does"
    IS_ENDLESS = False, "the script goes on skipping its steps"
    IS_LAST_LOOP_ENDLESS = True, "a loop that no code follows is interrupted, although it might have ended"
    CAN_REPLAY = False, "every machine computes the forward pass"
    KEEPS_STATE = True, "every machine computes a trainer's first passes"
    CHANGES_VARIABLE = True, "every machine computes the forward pass, if it reads that variable"
    KEEPS_ALL_SAMPLES = False, "every machine loads all batches"


def decide(question: Question, answer: Answer) -> bool:
    """Return whether to act as if the answer were yes."""
    if answer is Answer.UNKNOWN:
        is_yes_safe: bool = question.value[0]
        return is_yes_safe
    return answer is Answer.YES
