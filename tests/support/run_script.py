"""Runs the script in the first argument, as `python3 SCRIPT` does. See `pooled_python` in server_pool.py."""

import runpy
import sys

if __name__ == "__main__":
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
