"""What all pages share: templates, forms, the menu, pagination and live updates."""
