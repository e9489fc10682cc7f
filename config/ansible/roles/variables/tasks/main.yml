---
- name: Refuse misspelled variables
  ansible.builtin.fail:
    msg: >-
      The role {{ variables_role }} would ignore {{ _variables_misspelled | join(', ') }}. Correct the name. If the variable
      has another purpose, list its name in acme_manager_unrelated_variables.
  when: _variables_misspelled | length > 0

- name: List unknown variables with the role's prefix
  ansible.builtin.debug:
    msg: >-
      The role {{ variables_role }} ignores {{ _variables_ignored | join(', ') }}. See docs/reference/ansible.md for the role's
      variables. To hide this note, list the names in acme_manager_unrelated_variables.
  when: _variables_ignored | length > 0
