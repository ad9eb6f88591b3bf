// The transfers of NCCL. Each pair of ranks has a ring buffer in a shared mapping of the file NULL_CUDA_WIRE.
#pragma once

#include "state.h"

namespace {
struct Pipe {
    std::atomic<uint32_t> written, read;
    char bytes[RING];
};

struct Roster {
    std::atomic<uint32_t> ranks[4096][MOST];
    std::atomic<uint32_t> next;
};

struct Wire {
    Roster roster;
    Pipe pipes[MOST * MOST];
};

Wire* wire = [] {
    const int file = getenv("NULL_CUDA_WIRE") ? open(getenv("NULL_CUDA_WIRE"), O_RDWR | O_CLOEXEC) : -1;
    if (file >= 0) ftruncate(file, sizeof(Wire));
    const int flags = MAP_SHARED | MAP_NORESERVE | (file < 0 ? MAP_ANONYMOUS : 0);
    return (Wire*)mmap(nullptr, sizeof(Wire), PROT_READ | PROT_WRITE, flags, file, 0);
}();
Pipe* pipes = wire->pipes;
Roster* roster = &wire->roster;

void await(std::atomic<uint32_t>& word, uint32_t seen, double since) {
    timespec pause{1, 0};
    syscall(SYS_futex, &word, FUTEX_WAIT, seen, &pause, nullptr, 0);
    if (now() - since > 90) fprintf(stderr, "NULL NCCL: rank %d has waited 90 s\n", me), _exit(70);
}

void wake(std::atomic<uint32_t>& word) { syscall(SYS_futex, &word, FUTEX_WAKE, 1 << 30, nullptr, nullptr, 0); }

void put(Pipe& p, const void* from, size_t n) {
    require(n <= RING / 2, "an NCCL message above 8 MB");
    const uint32_t at = p.written;
    double since = now();
    for (uint32_t seen; at - (seen = p.read) + n > RING;) wake(p.written), await(p.read, seen, since);
    for (size_t i = 0; i < n;) {
        const size_t k = std::min(n - i, RING - (at + i) % RING);
        memcpy(p.bytes + (at + i) % RING, (const char*)from + i, k), i += k;
    }
    p.written = at + n;
}

void get(Pipe& p, void* to, size_t n) {
    const uint32_t at = p.read;
    double since = now();
    for (uint32_t seen; (seen = p.written) - at < n;) await(p.written, seen, since);
    for (size_t i = 0; i < n;) {
        const size_t k = std::min(n - i, RING - (at + i) % RING);
        memcpy((char*)to + i, p.bytes + (at + i) % RING, k), i += k;
    }
    p.read = at + n;
}

struct Comm {
    uint64_t id;
    int rank, size, splits = 0;
    std::vector<int> world;
};

struct Head {
    uint64_t comm, bytes, kind;
};

void post(Comm* c, int peer, const void* data, size_t n, uint64_t kind) {
    Pipe& p = pipes[me * MOST + c->world[peer]];
    Head head{c->id, n, kind};
    put(p, &head, sizeof head);
    if (n <= LIMIT) put(p, data, n);
    wake(p.written);
}

void take(Comm* c, int peer, void* data, size_t n, uint64_t kind) {
    Pipe& p = pipes[c->world[peer] * MOST + me];
    Head head;
    get(p, &head, sizeof head);
    if (head.comm != c->id || head.bytes != n || head.kind != kind) {
        fprintf(stderr, "NULL NCCL: rank %d expected (comm %lx, %zu B, kind %lu) from %d and got (%lx, %lu, %lu)\n", me,
                c->id, n, kind, c->world[peer], head.comm, head.bytes, head.kind);
        _exit(71);
    }
    if (n <= LIMIT) get(p, data, n);
    wake(p.read);
}

// Sends part r of `from` (or all of it, with stride 0) to rank r, and returns each rank's part in `to`.
void swap_parts(Comm* c, const char* from, size_t stride, char* to, size_t n, uint64_t kind) {
    if (mirror) {
        for (int r = 0; r < c->size && n <= LIMIT; ++r) memmove(to + r * n, from + c->rank * stride, n);
        return;
    }
    for (int r = 0; r < c->size; ++r) post(c, r, from + r * stride, n, kind);
    for (int r = 0; r < c->size; ++r) take(c, r, to + r * n, n, kind);
}

size_t width(int type) {
    static const int w[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
    return w[type];
}

template <typename T>
void fold(const char* all, T* out, size_t n, int ranks, int op) {
    const T* x = (const T*)all;
    for (size_t i = 0; i < n; ++i) {
        T v = x[i];
        for (int r = 1; r < ranks; ++r) {
            const T y = x[r * n + i];
            v = op == 1 ? v * y : op == 2 ? std::max(v, y) : op == 3 ? std::min(v, y) : v + y;
        }
        out[i] = op == 4 ? v / ranks : v;
    }
}

void reduce(Comm* c, const void* from, size_t stride, void* to, size_t n, int type, int op, uint64_t kind) {
    const size_t bytes = n * width(type);
    std::vector<char> all(bytes <= LIMIT ? bytes * c->size : 0);
    swap_parts(c, (const char*)from, stride, all.data(), bytes, kind);
    if (bytes > LIMIT) return;
    if (type == 1) fold(all.data(), (uint8_t*)to, n, c->size, op);
    if (type == 2) fold(all.data(), (int32_t*)to, n, c->size, op);
    if (type == 4) fold(all.data(), (int64_t*)to, n, c->size, op);
    if (type == 7) fold(all.data(), (float*)to, n, c->size, op);
    if (type == 8) fold(all.data(), (double*)to, n, c->size, op);
}

const char* span(Comm* c) {
    std::string s;
    for (int r : c->world) s += std::to_string(r) + ",";
    return strdup(s.c_str());
}

void collective(const char* kind, Comm* c, void* stream, size_t bytes, const void* a, const void* b) {
    if (bytes && (kind_of(a) != 2 || kind_of(b) != 2)) fprintf(stderr, "NULL NCCL: %s on host memory\n", kind), abort();
    if (tracing) note(kind, stream, bytes, c->size, span(c));
}

struct P2p {
    bool sends;
    void* data;
    size_t bytes;
    int peer;
    Comm* comm;
    void* stream;
};

thread_local std::vector<P2p> queued;
thread_local int depth = 0;

void flush() {
    if (depth || queued.empty()) return;
    size_t total = 0;
    for (auto& q : queued) total += q.sends ? q.bytes : 0;
    if (tracing) note("nccl_sendrecv", queued[0].stream, total, queued[0].comm->size, span(queued[0].comm));
    for (auto& q : queued)
        if (q.sends && !mirror) post(q.comm, q.peer, q.data, q.bytes, 9);
    for (auto& q : queued)
        if (!q.sends && !mirror) take(q.comm, q.peer, q.data, q.bytes, 9);
    queued.clear();
}
}  // namespace
