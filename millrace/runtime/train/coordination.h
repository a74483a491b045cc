// Coordination: what the processes of a run tell each other while ranks train: losses go to the
// leading process, and a stop that any of them asks for becomes one step at which all stop. Under
// dynamic load balancing, the leading process also answers the others' requests for work.
//
// One object a session and process; thread-safe. With one process the same notes go from it to
// itself.
//
// A stop: whoever wants it tells the leader; the leader asks all to freeze their gates; each
// answers with the furthest step that a rank of it has entered; the greatest decides for all.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "millrace/comm/world.h"
#include "millrace/planning/collective/codec_monitor.h"
#include "millrace/runtime/train/remote_dealer.h"
#include "millrace/runtime/worker/board.h"
#include "millrace/runtime/worker/gate.h"
#include "millrace/runtime/worker/step_pause.h"

namespace millrace {

// Processes wait so long for each other between segments, while one of them measures, evaluates or
// writes. Whatever this is, a process that ends is noticed at once, and one that freezes or
// becomes unreachable `timeout_s` after its last heartbeat.
constexpr double kPatienceS = 24 * 3600;

// Sends a codec's warning to the Coordination of the leading process.
CodecWarning warn_leader(World& world);

class Coordination {
 public:
  // `timeout_s`: of a request for work.
  Coordination(World& world, double timeout_s);
  ~Coordination();

  // A segment begins here. Notes about it that came earlier are heard now. `dealer` is null without
  // dynamic load balancing; it and `board` are used where this process leads. All outlive the
  // segment.
  void begin(StepGate& gate, StepBoard& board, Dealer* dealer, StepPause* pause = nullptr);
  void end();

  // Where this process's ranks report steps of the current segment.
  StepReporter& reporter();
  // Where they ask for work; null if the segment has no dealer.
  PartSource* part_source();

  // Asks that the current segment stops as soon as it can. Repeated calls change nothing.
  void request_stop();
  // From the leading process: StepPause::resume() and close() in all processes.
  void resume(const StepOverrides& overrides);
  void close_pause();

  // In the leading process, returns the first warning of warn_leader(), once.
  std::optional<std::string> take_codec_warning();

 private:
  class Remote;
  struct Note {
    std::string what;
    int64_t segment = 0;
    std::vector<std::string> words;
  };
  using Outgoing = std::vector<std::pair<int, std::string>>;

  void hear(int from, const std::string& text);
  void handle(int from, const Note& note, Outgoing& out);  // needs mutex_
  std::string deal(const Note& request);                   // needs mutex_
  void take_part(const Note& answer);
  void ask_for_part(int64_t request, int replica, int64_t turn);
  void send(const Outgoing& out);
  void tell_all(const std::string& text);

  World& world_;
  std::mutex mutex_;
  int64_t segment_ = -1;  // the current one's number, or of the last
  StepGate* gate_ = nullptr;
  StepBoard* board_ = nullptr;
  Dealer* dealer_ = nullptr;
  StepPause* pause_ = nullptr;
  bool asked_ = false;                       // this process has asked for a stop of this segment
  bool freezing_ = false;                    // as leader: all were asked to freeze
  std::map<int, int64_t> furthest_;          // as leader: answers, by process
  std::vector<std::pair<int, Note>> early_;  // notes about segments to come
  std::optional<std::string> codec_warning_;
  bool has_codec_warning_ = false;  // even if it was taken
  std::unique_ptr<Remote> remote_;
  RemoteDealer remote_dealer_;
};

}  // namespace millrace
