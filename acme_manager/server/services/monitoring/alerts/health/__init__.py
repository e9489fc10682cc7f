"""The health of certificates and hosts, and the forecast of what will stop renewals and deliveries."""
