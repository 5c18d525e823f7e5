"""`gradfold run --hosts`: one command sets all machines up over ssh, and watches their training.

1. The starting machine freezes a copy of the project's files (`project`), and describes its Python
   environment (`environment`). Both go into the record of the run (`record`).
2. A shell script checks each host, unpacks gradfold and uv, and builds the environment (`ssh`,
   `setup`). From then on, a small Python program answers on each host (`agent`).
3. The agents get the files, try each other's ports, and call `gradfold run --detach`. So the
   training needs neither the connection nor the starting machine.
4. The starting machine follows the output of all hosts, sets up a host that has come back empty,
   and fetches the results at the end (`watch`).

This package needs only the standard library, because the agent must start quickly.
"""
