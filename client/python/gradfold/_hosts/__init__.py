"""`gradfold run --hosts`: one command sets all machines up over ssh, and watches their training.

1. The starting machine freezes a copy of the project's files (`project`), and describes its Python
   environment (`environment`, `packages`, `indexes`). Both go into the run's record (`record`).
2. A shell script checks each host, unpacks gradfold and uv, and builds the environment (`ssh`,
   `setup`). From then on, a small Python program answers on each host (`remote`).
3. The hosts get the files, find out how they reach each other (`network`), and call `gradfold run
   --detach`. So the training needs neither the connection nor the starting machine.
4. The starting machine follows the output of all hosts, and sets up a host that has come back
   empty (`follow`). It fetches finished files meanwhile, and the rest at the end (`results`).

This package loads neither NumPy nor the C library, because the far end must start quickly.
"""
