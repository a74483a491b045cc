// The processor time that encrypting and decrypting a tensor between hosts takes, in one thread.
#include <benchmark/benchmark.h>

#include <array>
#include <string>

#include "millrace/comm/sealed_frames.h"

namespace millrace {
namespace {

void pass_handshake(TlsSession& from, TlsSession& to) {
  const std::string records = from.take_output();
  to.set_input(records);
  to.shake_hands();
}

void seal_and_open(benchmark::State& state) {
  TlsSession sender(TlsSession::Role::kClient, "secret");
  TlsSession receiver(TlsSession::Role::kServer, "secret");
  pass_handshake(sender, receiver);
  pass_handshake(receiver, sender);
  pass_handshake(sender, receiver);
  const std::string sent(64 << 20, 'x');
  std::string received = sent;
  for ([[maybe_unused]] const auto iteration : state) {
    for (std::size_t offset = 0; offset < sent.size(); offset += kSealedPieceBytes) {
      const at::Tensor message = seal_piece(sender, std::array{std::string_view(sent)}, offset);
      receiver.set_input({static_cast<const char*>(message.data_ptr()), message.nbytes()});
      benchmark::DoNotOptimize(receiver.read({&received[offset], kSealedPieceBytes}));
    }
  }
  state.SetBytesProcessed(state.iterations() * std::ssize(sent));
}
BENCHMARK(seal_and_open)->Unit(benchmark::kMillisecond);

}  // namespace
}  // namespace millrace
