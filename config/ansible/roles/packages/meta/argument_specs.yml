---
argument_specs:
  main:
    short_description: Install the packages that the entry point plan has selected (internal)
    options: &options
      packages_names:
        description: The packages.
        type: list
        elements: str
        required: true
  plan:
    short_description: Find out which packages are missing or outdated (internal)
    options: *options
