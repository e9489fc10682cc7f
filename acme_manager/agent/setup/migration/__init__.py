"""The parts of a host migration: its stored state, its proposal, its requests, its routes and its undo."""
