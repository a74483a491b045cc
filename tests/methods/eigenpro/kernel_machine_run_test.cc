#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "millrace/planning/config/parse.h"
#include "tests/base/caught.h"
#include "tests/planning/config/config_testing.h"

namespace millrace {

extern const MethodConstraints eigenpro_constraints;

namespace {

RunConfig eigenpro_config(const std::vector<std::string>& settings) {
  Document document = read_document("examples/eigenpro.toml");
  for (const std::string& setting : settings) {
    apply_setting(document, setting);
  }
  return run_config_from(document, WorkloadSource::kConfig);
}

TEST(KernelMachineRun, BatchAndRateStayOpenUnlessGiven) {
  const RunConfig chosen = eigenpro_config({});
  EXPECT_TRUE(chosen.train.auto_batch && chosen.train.auto_lr && chosen.train.drop_last);
  const RunConfig given = eigenpro_config({"train.batch=8"});
  EXPECT_TRUE(!given.train.auto_batch && given.train.auto_lr);
  for (const RunConfig& config : {chosen, given, eigenpro_config({"train.lr=2"})}) {
    const Document stored{"eigenpro.toml", to_value(config)};
    EXPECT_TRUE(run_config_from(stored, WorkloadSource::kConfig).train == config.train);
  }
}

TEST(KernelMachineRun, KeysThatContradictTheChosenStepAreRejected) {
  for (const std::string setting : {"train.drop_last=false", "train.momentum=0.9",
                                    "train.lr_scaling=replicas", "parallel.microbatch_size=128"}) {
    EXPECT_EQ(caught([&] { eigenpro_config({setting}); }).key(),
              setting.substr(0, setting.find('=')));
  }
  EXPECT_EQ(eigenpro_config({"train.momentum=0.9", "train.lr=1"}).train.momentum, 0.9);
}

TEST(KernelMachineRun, EveryConstraintRejectsItsPairAndNeitherHalf) {
  const std::vector<ConflictCase> cases = {
      {{"model.name=eigenpro"}, {"train.precision=bf16"}, {}, "train.precision"},
      {{"model.name=eigenpro"}, {"train.device=cuda"}, {}, "train.device"},
      {{"model.name=eigenpro"}, {"train.out_of_core={}"}, {}, "train.out_of_core"},
      {{"model.name=eigenpro"}, {"parallel.schedule=pipedream"}, {}, "parallel.schedule"},
      {{"model.name=eigenpro"}, {"parallel.rule=easgd"}, {}, "parallel.rule"},
      {{"model.name=eigenpro"}, {"train.optimizer=adam"}, {}, "train.optimizer"},
  };
  expect_conflicts(eigenpro_constraints.rows, cases);
}

}  // namespace
}  // namespace millrace
