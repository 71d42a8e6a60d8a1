"""`Database.call`: pickles a function for the primary's node, and lets the function run its queries there."""
