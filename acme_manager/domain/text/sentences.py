"""Joins and punctuates the sentences of messages."""

from __future__ import annotations

_ERROR_PREFIX = " Error: "


def format_as_sentence(text: object) -> str:
    """Return a text with a capital first letter and final punctuation; empty text stays empty."""
    sentence = str(text).strip()
    return punctuate(_capitalize(sentence)) if sentence else ""


def append_sentence(message: object, addition: str) -> str:
    """Return a message, such as a CA's error, followed by a separate sentence. An empty addition changes nothing."""
    text = str(message).rstrip()
    if not addition:
        return text
    if text.rpartition(" ")[2].startswith(("https://", "http://")):
        return f"{text} - {_capitalize(addition)}"  # a period would become part of the link
    return f"{punctuate(text)} {_capitalize(addition)}"


def append_error(summary: str, error: str) -> str:
    """Return plain sentences followed by a raw error, which may contain colons and the names of settings."""
    return f"{summary}{_ERROR_PREFIX}{error}"


def split_off_error(text: str) -> tuple[str, str]:
    """Return the summary and the error that `append_error` has joined. The error is empty for any other text."""
    summary, prefix, error = text.partition(f".{_ERROR_PREFIX}")
    return (f"{summary}.", error) if prefix else (text, "")


def _capitalize(sentence: str) -> str:
    """Capitalize the first word, unless that word is a domain name, a setting or the like."""
    first_word = sentence.partition(" ")[0]
    return sentence[0].upper() + sentence[1:] if first_word.isalpha() else sentence


def punctuate(sentence: str) -> str:
    """Return a sentence with final punctuation."""
    return sentence if sentence.endswith((".", "!", "?")) else f"{sentence}."
