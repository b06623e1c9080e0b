"""How a simulated cluster scales by whole machines."""
