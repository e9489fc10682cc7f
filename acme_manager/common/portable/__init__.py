"""Rules that `acme-manager` shares with the other programs, and that therefore need no compiled library."""
