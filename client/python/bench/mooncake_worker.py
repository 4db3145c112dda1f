"""A process of Mooncake Store that `mooncake.py` controls: each request and each response is a line of JSON.

The process is a storage node if it mounts a segment, otherwise a client without storage. It ends when its
input ends, so it never outlives the benchmark.
"""

import ctypes
import hashlib
import json
import mmap
import os
import sys
import time

# Size of the memory for transfers whose throughput is measured.
REGISTERED_BYTES = 160 << 20


def payload(key, size):
    return hashlib.shake_128(key.to_bytes(8, "little")).digest(size)


class Worker:
    def __init__(self):
        from mooncake.store import MooncakeDistributedStore

        self.store = MooncakeDistributedStore()
        self.size = 0
        # For measuring throughput: blocks of one size, their names, and registered memory.
        self.payloads, self.stored, self.put_names, self.removals = [], [], [], []
        self.name_count = 0
        self.memory, self.address = None, 0

    def setup(self, request):
        """Connects to the master. Mounts a segment unless its size is 0."""
        settings = {
            "local_hostname": "127.0.0.1",
            "metadata_server": "P2PHANDSHAKE",
            "global_segment_size": request["segment_bytes"],
            "local_buffer_size": request["buffer_bytes"],
            "protocol": "tcp",
            "rdma_devices": "",
            "master_server_addr": request["master"],
        }
        code = self.store.setup(**settings)
        return {"code": code}

    def fill(self, request):
        """Replaces the stored blocks by new ones, and registers memory for transfers."""
        self.size = request["block_bytes"]
        self.remove_all(self.stored)
        self.payloads = [payload(key, self.size) for key in range(request["count"])]
        self.stored = self.new_names(request["count"])
        if not self.memory:
            self.memory = mmap.mmap(-1, REGISTERED_BYTES)
            self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
            self.store.register_buffer(self.address, REGISTERED_BYTES)
        codes = [self.store.put(each, value) for each, value in zip(self.stored, self.payloads, strict=True)]
        return {"stored": codes.count(0)}

    def transfer(self, request):
        """Gets stored blocks, or puts new ones with the same bytes, in one call. Only this call is timed."""
        keys = range(request["first"], request["end"])
        sizes = [self.size] * len(keys)
        places = [self.address + self.size * index for index in range(len(keys))]
        view = memoryview(self.memory)
        slots = [view[self.size * index : self.size * (index + 1)] for index in range(len(keys))]
        names = [self.stored[key] for key in keys] if request["gets"] else self.new_names(len(keys))
        if not request["gets"]:
            self.put_names += zip(names, keys, strict=True)
            for key, slot in zip(keys, slots, strict=True):
                slot[:] = self.payloads[key]
        move = self.store.batch_get_into if request["gets"] else self.store.batch_put_from
        wall, cpu = time.perf_counter(), time.process_time()
        codes = move(names, places, sizes)
        elapsed = {"wall_s": time.perf_counter() - wall, "cpu_s": time.process_time() - cpu}
        if any(code != (self.size if request["gets"] else 0) for code in codes):
            return {"error": f"the transfer returned {sorted(set(codes))}"}
        return elapsed | {"wrong": sum(slot != self.payloads[key] for key, slot in zip(keys, slots, strict=True))}

    def verify_puts(self, request):
        """Verifies and removes all blocks that transfers have put."""
        wrong = sum(self.store.get(each) != self.payloads[key] for each, key in self.put_names)
        self.remove_all([each for each, _ in self.put_names])
        self.put_names = []
        return {"wrong": wrong}

    def new_names(self, count):
        """Returns names that were never used, because removed blocks may exist for a while."""
        self.name_count += count
        return [f"block-{number}" for number in range(self.name_count - count, self.name_count)]

    def remove_all(self, names):
        """Removes blocks. Recently read ones cannot be removed yet, so the next call tries again."""
        self.removals = [each for each in self.removals + names if self.store.remove(each) != 0]


def main():
    # Responses have their own descriptor, because the library also prints to standard output.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    worker = Worker()
    for line in sys.stdin:
        request = json.loads(line)
        try:
            answer = getattr(worker, request["operation"])(request)
        except Exception as error:  # The benchmark reports the error.
            answer = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(answer), file=answers, flush=True)
    # Skip destructors, which would wait for a master that has ended.
    os._exit(0)


main()
