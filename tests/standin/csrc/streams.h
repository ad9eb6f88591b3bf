// Streams and events. Kernels run immediately; only non-blocking copies of pinned memory stay in flight.
//
// Until the host waits for it, the target of a download holds 0xFF bytes (NaN, or -1), so an early read gives a
// wrong result. The source of an upload must not change until then, which is checked at the wait.
#pragma once

#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "memory.h"

namespace standin {

constexpr const char* OVERWRITTEN = "pinned memory was overwritten while a non-blocking upload was reading it";

struct PendingCopy {
    Storage owner;
    char* host;
    std::string contents;
    bool download;
    bool done = false;
};

// The copies that are complete once the host has waited for a stream or an event.
using Queue = std::vector<std::shared_ptr<PendingCopy>>;
static auto& queues = *new std::map<int64_t, Queue>;
static std::mutex queue_mutex;

static void start_copy(int64_t id, const Storage& owner, char* host, size_t bytes, bool download) {
    auto copy = std::make_shared<PendingCopy>(PendingCopy{owner, host, std::string(host, bytes), download});
    if (download) std::memset(host, 0xFF, bytes);
    std::lock_guard lock(queue_mutex);
    queues[id].push_back(std::move(copy));
}

// Completes a queue's copies, or only those that overlap a host range. Returns false if an upload's source changed.
static bool complete(int64_t id, const char* host = nullptr, size_t bytes = 0) {
    Queue finished;
    std::vector<Storage> owners;  // Freed after the lock is released, because that can take Python's lock.
    std::lock_guard lock(queue_mutex);
    const auto found = queues.find(id);
    if (found == queues.end()) return true;
    bool intact = true;
    finished.swap(found->second);
    for (const auto& copy : finished) {
        if (copy->done) continue;
        const size_t size = copy->contents.size();
        if (host && (host + bytes <= copy->host || copy->host + size <= host)) {
            found->second.push_back(copy);
            continue;
        }
        if (copy->download) std::memcpy(copy->host, copy->contents.data(), size);
        else intact &= !std::memcmp(copy->host, copy->contents.data(), size);
        copy->done = true;
        copy->contents = std::string();  // Other queues may still list the copy.
        owners.push_back(std::move(copy->owner));
    }
    if (found->second.empty()) queues.erase(found);
    return intact;
}

static bool host_wait(int64_t id) {
    trace(HOST_WAIT, id);
    return complete(id);
}

// Orders `later` after the work that is now in `earlier`.
static void order_after(int64_t later, int64_t earlier, int64_t label = 0) {
    trace(ORDER, later, earlier, label);
    std::lock_guard lock(queue_mutex);
    const auto found = queues.find(earlier);
    if (later == earlier || found == queues.end()) return;
    Queue& queue = queues[later];
    std::erase_if(queue, [](const auto& copy) { return copy->done; });
    for (const auto& copy : found->second)
        if (!copy->done && std::find(queue.begin(), queue.end(), copy) == queue.end()) queue.push_back(copy);
}

static void discard(int64_t id) {
    trace(DISCARD, id);
    decltype(queues.extract(id)) discarded;
    std::lock_guard lock(queue_mutex);
    discarded = queues.extract(id);
}

}  // namespace standin
