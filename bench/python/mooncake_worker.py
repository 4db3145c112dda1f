"""A Mooncake Store process that `mooncake.py` controls: each request and each response is one JSON line.

The process is a storage node if it mounts a segment, otherwise a client without storage. It exits when its input is closed,
so it never outlives the benchmark.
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
    """Returns the bytes of the block with the number `key`."""
    return hashlib.shake_128(key.to_bytes(8, "little")).digest(size)


class Worker:
    """Executes requests. A request's `operation` field names a method."""

    def __init__(self):
        from mooncake.store import MooncakeDistributedStore

        self.store = MooncakeDistributedStore()
        self.block_bytes = 0
        # The bytes and the name of each block that `fill` has stored, by its key.
        self.payloads = []
        self.stored_names = []
        # The key of each block that a transfer has put, by its name.
        self.put_keys = {}
        self.names_to_remove = []
        self.name_count = 0
        # The registered memory for transfers.
        self.memory = None
        self.address = 0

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

    def touch(self, request):
        """Writes to the node's memory, and frees it again."""
        value = payload(0, 4 << 20)
        names = self.new_names(request["total_bytes"] // len(value))
        codes = {self.store.put(name, value) for name in names}
        self.remove_all(names)
        return {} if codes == {0} else {"error": f"the puts returned {codes}"}

    def fill(self, request):
        """Replaces the stored blocks by new ones, and registers memory for transfers."""
        self.block_bytes = request["block_bytes"]
        self.remove_all(self.stored_names)
        self.payloads = [payload(key, self.block_bytes) for key in range(request["count"])]
        self.stored_names = self.new_names(request["count"])

        if self.memory is None:
            self.memory = mmap.mmap(-1, REGISTERED_BYTES)
            self.address = ctypes.addressof(ctypes.c_char.from_buffer(self.memory))
            self.store.register_buffer(self.address, REGISTERED_BYTES)

        stored_count = 0
        for name, value in zip(self.stored_names, self.payloads, strict=True):
            if self.store.put(name, value) == 0:
                stored_count += 1
        return {"stored": stored_count}

    def look_up(self, request):
        """Asks for all stored blocks in one call."""
        began = time.perf_counter()
        found = self.store.batch_is_exist(self.stored_names)
        wall_s = time.perf_counter() - began
        return {"wall_s": wall_s} if set(found) == {1} else {"error": f"the lookup returned {set(found)}"}

    def transfer(self, request):
        """Gets stored blocks, or puts new ones with the same bytes, in one call. Only this call is timed."""
        keys = range(len(self.stored_names))
        sizes = [self.block_bytes] * len(keys)
        offsets = [self.block_bytes * index for index in range(len(keys))]
        addresses = [self.address + offset for offset in offsets]
        view = memoryview(self.memory)
        slots = [view[offset : offset + self.block_bytes] for offset in offsets]

        if request["gets"]:
            names = [self.stored_names[key] for key in keys]
            move = self.store.batch_get_into
            success_code = self.block_bytes
        else:
            names = self.new_names(len(keys))
            for name, key, slot in zip(names, keys, slots, strict=True):
                self.put_keys[name] = key
                slot[:] = self.payloads[key]
            move = self.store.batch_put_from
            success_code = 0

        wall_began = time.perf_counter()
        cpu_began = time.process_time()
        codes = move(names, addresses, sizes)
        wall_s = time.perf_counter() - wall_began
        cpu_s = time.process_time() - cpu_began

        if any(code != success_code for code in codes):
            return {"error": f"the transfer returned {sorted(set(codes))}"}
        wrong_count = sum(slot != self.payloads[key] for key, slot in zip(keys, slots, strict=True))
        return {"wall_s": wall_s, "cpu_s": cpu_s, "wrong": wrong_count}

    def verify_puts(self, request):
        """Verifies and removes all blocks that transfers have put."""
        wrong_count = 0
        for name, key in self.put_keys.items():
            if self.store.get(name) != self.payloads[key]:
                wrong_count += 1
        self.remove_all(list(self.put_keys))
        self.put_keys = {}
        return {"wrong": wrong_count}

    def new_names(self, count):
        """Returns names that were never used, because removed blocks may exist for a while."""
        first_number = self.name_count
        self.name_count += count
        return [f"block-{number}" for number in range(first_number, self.name_count)]

    def remove_all(self, names):
        """Removes blocks. Recently read ones cannot be removed yet, so the next call tries again."""
        remaining_names = []
        for name in self.names_to_remove + names:
            if self.store.remove(name) != 0:
                remaining_names.append(name)
        self.names_to_remove = remaining_names


def main():
    # Responses have their own descriptor, because the library also prints to standard output.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    worker = Worker()
    for line in sys.stdin:
        request = json.loads(line)
        try:
            operation = getattr(worker, request["operation"])
            answer = operation(request)
        except Exception as error:  # The benchmark reports the error.
            answer = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps(answer), file=answers, flush=True)
    # Skip destructors, which would wait for a master that has exited.
    os._exit(0)


main()
