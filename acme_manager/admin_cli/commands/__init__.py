"""The commands of `acme-manager`, by topic. `main.py` lists the modules."""
