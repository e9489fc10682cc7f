"""Brings storage that earlier releases wrote to the current format. No other package knows the earlier formats."""
