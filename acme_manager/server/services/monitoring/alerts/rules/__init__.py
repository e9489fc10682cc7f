"""The rules that find problems, by subject. `registry.py` lists and runs the rules."""
