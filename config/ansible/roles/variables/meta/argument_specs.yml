---
argument_specs:
  main:
    short_description: Find misspelled variables, which Ansible would ignore (internal)
    options:
      variables_role:
        description: The role whose variables are checked.
        type: str
        choices: [agent, server]
        required: true
