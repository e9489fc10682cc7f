"""Gives sites their original certificates back, wherever the sites are now. Only `facts` reads the host."""
