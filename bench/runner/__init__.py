"""What all benchmarks share. Nothing here imports PyTorch or a benchmark.

Running:    hosts starts commands on the machines that links, delay and limits imitate. They answer messages
            (resident) or send events (processes). program runs `millrace`, and allocator finds tcmalloc.
Measuring:  pairs lets the sides take turns and compares them. timing and memory read the clock and the peaks.
Reporting:  results keeps the raw numbers, tables formats them, and pages puts them into the manual.
Commands:   command has the common options, and settings_table the whole command of a table of settings.
"""
