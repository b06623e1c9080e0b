"""The code that both modes share. It uses no clock, socket, file, thread or global source of randomness."""
