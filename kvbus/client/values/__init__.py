"""Typed values as JSON, for collections and for the results of transactions."""
