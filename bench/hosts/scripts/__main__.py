import sys
from multiprocessing.connection import Client

from . import checkpoints, downloaded, generating, products, recipes, scaling, training
from .common import Script

SCRIPTS: dict[str, Script] = {
    "full": training.full,
    "sft-lora": training.sft_lora,
    "create": checkpoints.create,
    "train-and-save": checkpoints.train_and_save,
    "resume": checkpoints.resume,
    "trainer-resume": checkpoints.trainer_resume,
    "fine-tune": downloaded.fine_tune,
    "scaling": scaling.train,
    "recipe": recipes.train,
    "products": products.train,
    "generate": generating.generate,
}


def main() -> None:
    connection = Client(sys.argv[1])

    def report(**fields: object) -> object:
        connection.send(fields)
        try:
            return connection.recv()
        except EOFError:
            sys.exit()

    setup = connection.recv()
    SCRIPTS[setup["script"]](setup, report)
    report()


if __name__ == "__main__":
    main()
