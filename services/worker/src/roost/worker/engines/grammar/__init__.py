"""Write GBNF, the grammars with which llama.cpp constrains its output."""
