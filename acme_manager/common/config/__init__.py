"""Configuration: read in one place, typed and complete; all other code just gets values."""
