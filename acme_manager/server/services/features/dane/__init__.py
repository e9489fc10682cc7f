"""DANE: compares the TLSA records in DNS with certificates, and raises alerts about mismatches."""
