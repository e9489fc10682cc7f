---
_variables_file: "{{ role_path | dirname }}/{{ variables_role }}/meta/argument_specs.yml"
_variables_options: "{{ (lookup('ansible.builtin.file', _variables_file) | from_yaml).argument_specs.main.options }}"
_variables_unknown: >-
  {{ query('ansible.builtin.varnames', '^[a-z]')
     | difference(_variables_options | list + acme_manager_unrelated_variables | default([])) }}
_variables_misspelled: "{{ _variables_unknown | acme_manager.deploy.misspelled_variables(_variables_options) }}"
_variables_ignored: "{{ _variables_unknown | select('match', '(acme_manager|' ~ variables_role ~ ')_') | sort }}"
