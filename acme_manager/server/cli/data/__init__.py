"""Commands for the stored data: `backup`, `restore` and `storage`."""
