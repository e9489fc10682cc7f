"""Problems, who may see them, and the alerts that they form."""
