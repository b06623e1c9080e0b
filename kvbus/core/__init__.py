"""The code that the AP and CP modes share. It uses no clock, socket, file, thread or global source of randomness."""
