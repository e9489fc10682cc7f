"""The catalogue of targets: the services, devices and clouds that can use a certificate, and what each one needs."""
