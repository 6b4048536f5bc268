"""The functions and classes behind `import trainingkit`, which imports each of them on first use."""
