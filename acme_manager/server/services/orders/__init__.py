"""Certificate orders: issuing.py runs them, driver.py talks to the CA, and records.py stores their progress."""
