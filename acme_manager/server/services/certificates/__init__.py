"""User actions on certificates, from the validated request to its job.

Start with `request` and `build_order_work` in actions.py. A job (runtime/jobs.py) runs the work, which is implemented
in services/orders.
"""
