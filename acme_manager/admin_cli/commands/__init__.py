"""The commands of `acme-manager`, with one module for each command group. `main.py` lists the modules."""
