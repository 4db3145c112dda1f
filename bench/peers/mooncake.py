"""A client of Mooncake Store that hearth-bench controls: each request and each response is a line of JSON.

The process is a storage node if it mounts a segment, otherwise a client without storage. It ends when its
input ends, so it never outlives the benchmark. `bench/src/failures/mooncake/worker.rs` starts it.
"""

import hashlib
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait

# Start of every payload, by which the benchmark finds it on disk. See `bench/src/failures/payload.rs`.
MARKER = b"hearth-bench key"
# Concurrent calls when all keys are read. A call for a key on a failed node takes seconds.
THREADS = 48
# Size of the memory for transfers whose throughput is measured.
REGISTERED_BYTES = 160 << 20


def payload(key, size):
    head = MARKER + key.to_bytes(8, "little")
    return head + hashlib.shake_128(head).digest(size - len(head))


def name(key):
    return f"key-{key}"


class Worker:
    def __init__(self):
        from mooncake.store import MooncakeDistributedStore, ReplicateConfig

        self.store = MooncakeDistributedStore()
        self.replicate = ReplicateConfig
        self.size = 0
        # For measuring throughput: blocks of one size, their names, and registered memory.
        self.payloads, self.stored, self.put_names, self.removals = [], [], [], []
        self.name_count = 0
        self.memory, self.address = None, 0
        self.pool = ThreadPoolExecutor(THREADS)

    def setup(self, request):
        """Connects to the master. Mounts a segment unless its size is 0."""
        self.size = request["block_bytes"]
        settings = {
            "local_hostname": "127.0.0.1",
            "metadata_server": "P2PHANDSHAKE",
            "global_segment_size": request["segment_bytes"],
            "local_buffer_size": request["buffer_bytes"],
            "protocol": "tcp",
            "rdma_devices": "",
            "master_server_addr": request["master"],
        }
        if request["ssd"]:
            settings |= {"enable_ssd_offload": True, "ssd_offload_path": request["ssd"]}
        code = self.store.setup(**settings)
        return {"code": code}

    def put(self, request):
        config = self.replicate()
        config.replica_num = request["replicas"]
        codes = [self.store.put(name(key), payload(key, self.size), config) for key in request["keys"]]
        return {"codes": codes}

    def exists(self, request):
        """Returns 1 for each key that exists, 0 for each that does not, and a negative code after a failure."""
        return {"codes": self.store.batch_is_exist([name(key) for key in request["keys"]])}

    def get(self, request):
        return {"results": [self.check_value(key) for key in request["keys"]]}

    def get_all(self, request):
        """Like `get`, with many concurrent calls. Keys that do not arrive in time count as missing."""
        calls = [self.pool.submit(self.check_value, key) for key in request["keys"]]
        done, late = wait(calls, timeout=request["seconds"])
        for call in late:
            call.cancel()
        return {"results": [call.result() if call in done else "missing" for call in calls]}

    def check_value(self, key):
        value = self.store.get(name(key))
        if not value:
            return "missing"
        return "right" if value == payload(key, self.size) else "wrong"

    def fill(self, request):
        """Replaces the stored blocks by new ones, and registers memory for transfers."""
        import ctypes
        import mmap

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

    def copies(self, request):
        """Returns how many complete copies of each key the master has recorded, in memory and on disk."""
        found = self.store.batch_get_replica_desc([name(key) for key in request["keys"]])
        memory, disk = [], []
        for key in request["keys"]:
            whole = [copy for copy in found.get(name(key), []) if copy.status.name == "COMPLETE"]
            memory.append(sum(copy.is_memory_replica() for copy in whole))
            disk.append(sum(copy.is_local_disk_replica() for copy in whole))
        return {"memory": memory, "disk": disk}


def main():
    # Responses have their own descriptor, because the library also prints to standard output.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    worker = Worker()
    for line in sys.stdin:
        request = json.loads(line)
        began = time.monotonic()
        try:
            answer = getattr(worker, request["operation"])(request)
        except Exception as error:  # The benchmark counts failed calls, so the process must continue.
            answer = {"error": f"{type(error).__name__}: {error}"}
        answer["seconds"] = time.monotonic() - began
        print(json.dumps(answer), file=answers, flush=True)
    # Skip destructors, which would wait for a master that has ended.
    os._exit(0)


main()
