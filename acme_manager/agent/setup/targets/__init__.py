"""Sets up the targets of the catalogue, other than web servers, for `acme-manager-client setup --target`."""
