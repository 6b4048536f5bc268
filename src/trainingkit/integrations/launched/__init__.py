"""The worker of `trainingkit launch`, which runs an unchanged torchrun script through a tunnel and with compression.

worker          installs the parts below, and runs the script
messages        tells the user and the launcher what the worker does or refuses
process_groups  routes the script's groups through the tunnel, and refuses those that cannot work
frameworks      gives Lightning and Accelerate the layout, follows a Trainer, and refuses sharding across hosts
replicas        compresses each DDP model, and measures its traffic and waiting time
loop_driver     gives one model hidden or local steps for as long as its loop permits them
loop_watch      finds out in every step what the loop does
rank_status     lets the ranks agree on that, and on overflows, without waiting
evaluations     lends the shared weights to the evaluations on which ranks must agree
realignment     makes replicas equal again when a script brings back state from local steps
comparison      checks that the ranks start from the same weights, optimizer state and data

script_calls      times the script's own collectives, and names the line that waits
manual_reduction  compresses the gradients that a script all-reduces itself
"""
