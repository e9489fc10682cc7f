---
- name: Stop the rollout after a failure
  ansible.builtin.fail:
    msg: The rollout stops, because {{ _server_batch | difference(ansible_play_batch) | join(', ') }} failed.
  when: _server_batch is not subset(ansible_play_batch)
