"""Evidence from a column's name on whether the column identifies people."""

from __future__ import annotations

import re
from typing import Final, Literal

from hpc_fl.tables.readers.names import is_id_name

NameHint = Literal["person", "id", "attribute", ""]
"""A name can say that a column identifies a person, that it identifies something, that it is an ordinary
category or measurement, or nothing."""

_WORD_BREAK: Final = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])")
_PERSON: Final = (
    r"(patient(in|en)?|paciente|pat|pt|person(en)?|participant|proband(en)?|subj(ect)?|sub|individual"
    r"|member|customer|client|user|donor|employee|student|child|mother|nhs|insurance|medical ?record)"
)
_PERSON_NAME: Final = re.compile(
    rf"(.* )?{_PERSON} ?(id|identifier|nr|no|num|number|nummer|code|key|name)"
    r"|patient(in)?|paciente|person|participant|proband|subj(ect)?|id|pid|ssn|usubjid|ipp|e ?mail"
    r"|(record|study) ?id|(site|study) (patient|participant|subject)"
    r"|(.* )?(mrn|pseudonym)( .*)?|(first|last|full|family|given|sur|vor|nach) ?name"
)
_ATTRIBUTE_WORD: Final = re.compile(
    r"(ward|station|unit|department|dept|hospital|clinic|site|centre|center|region|country|state|county"
    r"|diagnosis|diagnose|diag|dx|icd|drg|atc|drug|medication|treatment|therapy|procedure|arm|dose|dosage"
    r"|level|stage|grade|score|sex|gender|type|category|class|age|year|month|week|day|hour|time|visit"
    r"|weight|height|count|mass|income|occupation|education|serotype|species|season|period|quarter"
    r"|yr|mnth|wk|hr|minute|alter|jahr|monat|woche|edad|año)s?\d*"
)
_PATIENT_OR_PLACE: Final = re.compile(r"(hospital|unit) (no|nr|number)")
"""Names that British hospitals use for a patient's number."""
_COUNTER_NAME: Final = re.compile(r"(s|sl|sr|lfd|serial|row|line) ?(no|nr|num|number)|serial|seq|zeile")


def name_hint(name: str) -> NameHint:
    """Return what a column's name says about its values."""
    words = _words(name)
    if _PERSON_NAME.fullmatch(" ".join(words)):
        return "person"
    if any(map(_ATTRIBUTE_WORD.fullmatch, words)) and not _PATIENT_OR_PLACE.fullmatch(" ".join(words)):
        return "attribute"
    return "id" if is_id_name(name) or words == ["name"] else ""


def is_counter_name(name: str) -> bool:
    """Return whether a name is customary for a row counter, such as ``S.No.``."""
    return bool(_COUNTER_NAME.fullmatch(" ".join(_words(name))))


def _words(name: str) -> list[str]:
    return [word.casefold() for word in _WORD_BREAK.split(name) if word]
