// Where the main threads of all processes meet: exchange, gather, broadcast and close.
#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <utility>

#include "millrace/base/clock.h"
#include "millrace/base/text.h"
#include "millrace/comm/joined/state.h"

namespace millrace {
namespace {

// Equal neighbours are sent once, behind their count. Most exchanges only confirm that all agree,
// so their answer does not grow with the number of processes.
std::string pack_text_runs(const std::vector<std::string>& texts) {
  std::vector<std::string> runs;
  for (auto first = texts.begin(); first != texts.end();) {
    const auto end =
        std::find_if(first, texts.end(), [&](const std::string& text) { return text != *first; });
    runs.push_back(std::to_string(end - first));
    runs.push_back(*first);
    first = end;
  }
  return pack_texts(runs);
}

std::vector<std::string> unpack_text_runs(const std::string& packed, std::size_t num_texts) {
  const std::vector<std::string> runs = unpack_texts(packed);
  std::vector<std::string> texts;
  for (std::size_t i = 0; i + 1 < runs.size() && texts.size() < num_texts; i += 2) {
    const std::size_t count = std::strtoull(runs[i].c_str(), nullptr, 10);
    texts.insert(texts.end(), std::min(count, num_texts), runs[i + 1]);
  }
  if (texts.size() != num_texts) {
    throw Error(ErrorCode::kPeerLost,
                "process 0 answered another call; all processes must make the same calls");
  }
  return texts;
}

}  // namespace

void JoinedWorld::State::take_text(int from_process, int64_t number, std::string text) {
  const std::lock_guard lock(barrier_mutex);
  if (number == kLeavingNote) {
    leaving.insert(from_process);
  }
  texts[number][from_process] = std::move(text);
  barrier_changed.notify_all();
}

void JoinedWorld::State::wake_barrier(bool process_0_failed) {
  const std::lock_guard lock(barrier_mutex);
  leader_failed = leader_failed || process_0_failed;
  barrier_changed.notify_all();
}

std::vector<std::string> JoinedWorld::State::await_texts(int64_t number, double timeout_s) {
  constexpr double kLongestWaitS = 365 * 24 * 3600;
  constexpr std::chrono::seconds kAnswerAfterAbort(1);
  const double start_s = monotonic_s();
  const bool is_leader = wire->process() == 0;
  const int first = is_leader ? 1 : 0;
  const int end = is_leader ? wire->num_processes() : 1;
  const WaitScope waiting(inner.activity());
  std::unique_lock lock(barrier_mutex);
  std::map<int, std::string>& arrived = texts[number];
  const auto is_complete = [&] { return std::ssize(arrived) == end - first; };
  // A process that has called close() comes to no other barrier.
  const auto has_left = [&](int process) { return number >= 0 && !arrived.contains(process); };
  barrier_changed.wait_for(lock, std::chrono::duration<double>(std::min(timeout_s, kLongestWaitS)),
                           [&] {
                             return is_complete() || inner.abort_flag().raised() ||
                                    std::ranges::any_of(leaving, has_left);
                           });
  if (!is_leader && inner.abort_flag().raised()) {
    // A process that got its answer sooner may have failed because of what the answer says. This
    // one is to see the answer too.
    barrier_changed.wait_for(lock, kAnswerAfterAbort,
                             [&] { return is_complete() || leader_failed; });
  }
  if (is_complete()) {
    std::vector<std::string> result(static_cast<std::size_t>(end));
    for (auto& [process, text] : arrived) {
      result.at(static_cast<std::size_t>(process)) = std::move(text);
    }
    texts.erase(number);
    return result;
  }
  if (const std::optional<Error> cause = inner.first_cause()) {
    if (cause->code() == ErrorCode::kTimeout && !cause->rank()) {
      throw Error(*cause);
    }
    inner.abort_flag().rethrow();
  }
  std::vector<std::string> missing;
  for (int process = first; process < end; ++process) {
    if (!arrived.contains(process)) {
      missing.push_back(describe(process));
    }
  }
  const auto left = std::ranges::find_if(leaving, has_left);
  const Error error =
      left != leaving.end()
          ? Error(ErrorCode::kPeerLost,
                  fmt::format("{} has finished while process {} waits for it; all processes must "
                              "make the same calls",
                              describe(*left), wire->process()))
          : Error(ErrorCode::kTimeout,
                  fmt::format("waited {:.1f} s for {}{} to reach the barrier",
                              monotonic_s() - start_s, join(missing, " and "),
                              is_leader || wire->num_processes() == 2 ? "" : " or another one"));
  lock.unlock();
  abort(error);
  throw Error(error);
}

std::string JoinedWorld::State::barrier(const std::string& own, double timeout_s,
                                        const Reply& reply) {
  if (devices != nullptr) {
    devices->check();  // what a failed collective left behind must not reach a checkpoint
  }
  const int64_t number = next_barrier++;
  if (wire->process() != 0) {
    send_text(0, Frame::Kind::kNote, number, own);
    return std::move(await_texts(number, timeout_s).front());
  }
  std::vector<std::string> all = await_texts(number, timeout_s);
  all.front() = own;
  send_text_to_all(Frame::Kind::kNote, number, reply(all));
  return "";
}

std::vector<std::string> JoinedWorld::exchange(const std::string& own, double timeout_s) {
  std::vector<std::string> all;
  const std::string packed = state_->barrier(own, timeout_s, [&](std::vector<std::string>& texts) {
    all = std::move(texts);
    return pack_text_runs(all);
  });
  if (!leads()) {
    all = unpack_text_runs(packed, static_cast<std::size_t>(num_processes()));
  }
  return all;
}

std::vector<std::string> JoinedWorld::gather(const std::string& own, double timeout_s) {
  std::vector<std::string> all;
  state_->barrier(own, timeout_s, [&](std::vector<std::string>& texts) {
    all = std::move(texts);
    return std::string();
  });
  return all;
}

std::string JoinedWorld::broadcast(const std::string& text, double timeout_s) {
  std::string received =
      state_->barrier("", timeout_s, [&](std::vector<std::string>& /*texts*/) { return text; });
  if (leads()) {
    return text;
  }
  return received;
}

void JoinedWorld::close(double timeout_s) {
  State& state = *state_;
  if (state.closed) {
    return;
  }
  bool failed = first_cause().has_value();
  try {
    if (!failed && leads()) {
      state.send_text_to_all(Frame::Kind::kNote, kLeavingNote, "");
      state.await_texts(kLeavingNote, timeout_s);
      state.send_text_to_all(Frame::Kind::kNote, kDismissedNote, "");
    } else if (!failed) {
      state.send_text(0, Frame::Kind::kNote, kLeavingNote, "");
      state.await_texts(kDismissedNote, timeout_s);
    }
  } catch (const Error&) {
    failed = true;
  }
  if (const std::optional<Error> cause = first_cause(); failed && cause) {
    state.abort(*cause);  // the thread that met the failure may not have sent it yet
  }
  state.closed = true;
  if (failed) {
    // The others are to hear why before the connection ends; who is gone keeps nobody.
    constexpr double kLastWordsS = 0.5;
    Frame last;
    last.kind = Frame::Kind::kBye;
    for (int other = 0; other < num_processes(); ++other) {
      if (other != process()) {
        state.wire->wait_sent(other, state.wire->send(other, last, {}), kLastWordsS);
      }
    }
  }
  first_ranks_.reset();
  // All are here, so only what is still on its way is waited for.
  constexpr double kLongestByeS = 60;
  state.close(std::min(timeout_s, kLongestByeS), failed);
}

}  // namespace millrace
