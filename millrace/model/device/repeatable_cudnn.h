// cuDNN's choice of algorithms, which belongs to the user and to the whole process.
#pragma once

namespace millrace {

// While this lives, equal convolutions give equal bits on all GPUs of one kind. Scopes of several
// threads may overlap, and the last one restores the user's settings.
class RepeatableCudnn {
 public:
  RepeatableCudnn();
  ~RepeatableCudnn();
  RepeatableCudnn(const RepeatableCudnn&) = delete;
  RepeatableCudnn& operator=(const RepeatableCudnn&) = delete;
};

}  // namespace millrace
