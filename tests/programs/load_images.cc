// usage: load_images < REQUESTS
// Each line is a JSON object: {"options": the options of image-folder, "out": a file}. The training
// images are written to that file as float64, and their shape is printed; or the error is printed.
#include <iostream>
#include <numeric>
#include <string>
#include <vector>

#include "millrace/base/file.h"
#include "millrace/data/dataset.h"

int main() {
  using namespace millrace;
  for (std::string line; std::getline(std::cin, line);) {
    try {
      const Document request = parse_json(line, "request");
      Reader reader(request);
      Reader options = reader.object("options");
      const DataSplits data = find_dataset("image-folder").make(options, 1);
      options.finish();
      std::vector<int64_t> indices(static_cast<std::size_t>(data.train->size()));
      std::iota(indices.begin(), indices.end(), 0);
      const at::Tensor images =
          data.train->get(indices.data(), std::ssize(indices), at::kDouble).input;
      write_file_atomically(reader.text("out"),
                            {static_cast<const char*>(images.data_ptr()), images.nbytes()});
      std::cout << images.sizes() << "\n" << std::flush;
    } catch (const Error& error) {
      std::cout << error.what() << "\n" << std::flush;
    }
  }
}
