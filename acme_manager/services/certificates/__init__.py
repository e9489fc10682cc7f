"""What people may do with certificates, from the checked request to its job.

Begin with `actions.py`: `request`, and `order`, whose work a job does (runtime/jobs.py). What it does is in
services/orders.
"""
