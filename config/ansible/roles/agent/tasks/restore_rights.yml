---
# The previous configuration gets no renewals with the new rights.
- name: Restore the token's previous rights
  ansible.builtin.include_tasks: token.yml
  vars:
    _agent_token_step: restore
  when: _agent_token is changed and _agent_token.id == _agent_old_token_id and not ansible_check_mode
