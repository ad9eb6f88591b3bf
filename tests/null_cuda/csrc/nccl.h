// The functions of NCCL that torch's ProcessGroupNCCL calls. Each has ended when it returns.
#pragma once

#include "wire.h"

struct UniqueId {
    char bytes[128];
};

API int ncclGetUniqueId(UniqueId* id) {
    memset(id, 0, sizeof *id);
    *(uint32_t*)id = ++roster->next;
    return 0;
}

API int ncclCommInitRankConfig(Comm** out, int size, UniqueId id, int rank, void*) {
    Comm* c = *out = new Comm{*(uint32_t*)&id, rank, size};
    note("nccl_init", nullptr, 0, size);
    if (mirror) return 0;
    roster->ranks[c->id][rank] = me + 1;
    wake(roster->ranks[c->id][rank]);
    double since = now();
    for (int r = 0; r < size; ++r) {
        while (!roster->ranks[c->id][r]) await(roster->ranks[c->id][r], 0, since);
        c->world.push_back(roster->ranks[c->id][r] - 1);
    }
    return 0;
}

API int ncclCommSplit(Comm* c, int color, int key, Comm** out, void*) {
    note("nccl_split", nullptr, color >= 0, c->size);
    int mine[2] = {color, key};
    std::vector<int> all(2 * c->size);
    swap_parts(c, (char*)mine, 0, (char*)all.data(), sizeof mine, 1);
    const int number = ++c->splits;
    *out = nullptr;
    if (color < 0) return 0;
    std::vector<std::pair<int, int>> members;
    for (int r = 0; r < c->size; ++r)
        if (all[2 * r] == color) members.push_back({all[2 * r + 1], r});
    std::sort(members.begin(), members.end());
    Comm* made = *out = new Comm{(c->id * 1000003 + number) * 1000003 + color, 0, (int)members.size()};
    for (auto& m : members) {
        if (m.second == c->rank) made->rank = made->world.size();
        made->world.push_back(c->world[m.second]);
    }
    return 0;
}

API int ncclCommGetAsyncError(Comm*, int* e) {
    *e = 0;
    return 0;
}

API int ncclCommCount(Comm* c, int* n) {
    *n = c->size;
    return 0;
}

API int ncclCommUserRank(Comm* c, int* r) {
    *r = c->rank;
    return 0;
}

API int ncclCommCuDevice(Comm*, int* d) {
    *d = device;
    return 0;
}

API int ncclCommFinalize(Comm*) { return 0; }

API int ncclCommDestroy(Comm* c) {
    note("nccl_destroy", nullptr, 0, c ? c->size : 0);
    return 0;
}

API int ncclCommAbort(Comm* c) {
    note("nccl_abort", nullptr, 0, c ? c->size : 0);
    return 0;
}

API int ncclRedOpCreatePreMulSum(int* op, void*, int, int, Comm*) {
    *op = 0;
    return 0;
}

API int ncclRedOpDestroy(int, Comm*) { return 0; }

API int ncclGroupStart() {
    ++depth;
    return 0;
}

API int ncclGroupEnd() {
    --depth;
    flush();
    return 0;
}

API int ncclSend(void* p, size_t n, int type, int peer, Comm* c, void* s) {
    queued.push_back({true, p, n * width(type), peer, c, s});
    flush();
    return 0;
}

API int ncclRecv(void* p, size_t n, int type, int peer, Comm* c, void* s) {
    queued.push_back({false, p, n * width(type), peer, c, s});
    flush();
    return 0;
}

API int ncclAlltoAll(const void* from, void* to, size_t n, int type, Comm* c, void* s) {
    collective("nccl_alltoall", c, s, n * width(type) * c->size, from, to);
    swap_parts(c, (const char*)from, n * width(type), (char*)to, n * width(type), 2);
    return 0;
}

API int ncclAllGather(const void* from, void* to, size_t n, int type, Comm* c, void* s) {
    collective("nccl_allgather", c, s, n * width(type) * c->size, from, to);
    swap_parts(c, (const char*)from, 0, (char*)to, n * width(type), 3);
    return 0;
}

API int ncclAllReduce(const void* from, void* to, size_t n, int type, int op, Comm* c, void* s) {
    collective("nccl_allreduce", c, s, n * width(type), from, to);
    reduce(c, from, 0, to, n, type, op, 4);
    return 0;
}

API int ncclReduceScatter(const void* from, void* to, size_t n, int type, int op, Comm* c, void* s) {
    collective("nccl_reducescatter", c, s, n * width(type) * c->size, from, to);
    reduce(c, from, n * width(type), to, n, type, op, 5);
    return 0;
}

API int ncclBroadcast(const void* from, void* to, size_t n, int type, int root, Comm* c, void* s) {
    const size_t bytes = n * width(type);
    collective("nccl_broadcast", c, s, bytes, from, to);
    if (mirror) return 0;
    for (int r = 0; r < c->size && c->rank == root; ++r) post(c, r, from, bytes, 6);
    take(c, root, to, bytes, 6);
    return 0;
}

API int ncclBcast(void* p, size_t n, int type, int root, Comm* c, void* s) {
    return ncclBroadcast(p, p, n, type, root, c, s);
}

API int ncclCommRegister(Comm*, void* p, size_t, void** handle) {
    *handle = p;
    return 0;
}

API int ncclCommDeregister(Comm*, void*) { return 0; }
