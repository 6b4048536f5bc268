"""Image datasets: pixel conversion, folders of classes, and IDX files."""
